import json,numpy as np,matplotlib.pyplot as plt
plt.rcParams.update({'font.size':8})
N=[r for r in json.load(open('runs.json')) if r['plan']==2]
O=[r for r in json.load(open('past/runs.json')) if r['plan']==3]
f,A=plt.subplots(2,3,figsize=(6.4,3.7),sharex=True,sharey='row')
for j,(R,t,S) in enumerate(((O,'Coupled decay',[(1e-8,'$10^{-8}$','#E69F00'),(1e-5,'$10^{-5}$','#D55E00'),(1e-2,'$10^{-2}$','#5a2a00')]),(N,'AdamW, up to $\\lambda=1$',[(0,'0','gray'),(.1,'0.1','#56B4E9'),(.3,'0.3','#009E73'),(1,'1','#0050A0')]),(N,'AdamW, above $\\lambda=1$',[(3,'3','#CC79A7'),(5,'5','#7B3294'),(10,'10','#999933'),(30,'30','k')]))):
 for w,l,c in S:
  for k,r in enumerate([r for r in R if r['config']['weight_decay']==w]):
   for i,m in enumerate(('test_accuracy','weight_norm')):A[i,j].plot(r['curves'][m]['x'],r['curves'][m]['y'],c=c,lw=.9,label=l if k==0 else None)
 A[0,j].set_title(t,fontsize=8,pad=18);A[0,j].legend(loc='lower center',bbox_to_anchor=(.5,.98),ncol=4,frameon=False,fontsize=7,handlelength=1,columnspacing=.8,handletextpad=.3);A[1,j].set_xlabel('Step')
A[0,0].set_ylabel('Test accuracy');A[1,0].set_ylabel('Weight norm')